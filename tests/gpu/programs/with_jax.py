import dagmar as dg
import jax


@dg.task(gpus=1)
def descend() -> list[float]:
    weights = jax.device_put(jax.random.normal(jax.random.key(0), (8,)), jax.devices("gpu")[0])
    gradient = jax.jit(jax.grad(lambda weights: (jax.numpy.tanh(weights) ** 2).sum()))
    for _ in range(10):
        weights -= 0.1 * gradient(weights)
    return weights.tolist()


@dg.task(gpus=0.25)
def reserved_mib() -> int:
    return jax.devices("gpu")[0].memory_stats()["bytes_limit"] >> 20
