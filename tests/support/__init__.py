"""Helpers that tests share. Test modules never import each other."""
