"""Import torch's compiler, as the first optimizer of `torch.optim` would in each process.

Only the fork server imports this module, so that all actors share that time and memory.
"""

import torch

# The compiler's own package is private, but this call imports it.
torch.compiler.disable(len)  # type: ignore[no-untyped-call]
