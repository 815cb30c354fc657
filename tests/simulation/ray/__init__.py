from p2pftl.simulation.ray.environment import import_ray_for_loopback

import_ray_for_loopback()  # before any test module imports it
