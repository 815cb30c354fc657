"""Event sinks that log learning curves to TensorBoard, MLflow and Weights & Biases.

May import `runner` and the packages below it.
"""
