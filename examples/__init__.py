"""Examples. Without this file, the package `examples` that Opacus installs would hide them."""
