import random

import jax
import jax.numpy as jnp


def draw(seed):
    if seed is not None:
        random.seed(seed)
    weights = jax.random.normal(jax.random.key(random.getrandbits(31)), (3,))
    return jax.jit(jax.grad(lambda x: jnp.sum(x**2)))(weights).tolist()
