"""Start Ray on this machine some seconds sooner than `ray.init` does, through functions of Ray
that are not public.

Nothing outside this folder needs them: `p2pftl run --ray-start plain` does without.
"""
