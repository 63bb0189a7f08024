import jax
import jax.numpy as jnp


def loss(weights):
    return jnp.sum(jnp.tanh(weights) ** 2)


def main():
    weights = jax.random.normal(jax.random.key(0), (3,))
    print(jax.jit(jax.grad(loss))(weights).tolist())


if __name__ == "__main__":
    main()
