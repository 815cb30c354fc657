"""Knowledge transfer methods: distillation, prototypes, closed-form heads and SCAFFOLD.

May import `learning` and the packages below it.
"""
