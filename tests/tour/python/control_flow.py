import dagmar as dg


@dg.task
def add(a: int, b: int) -> int:
    return a + b


@dg.task
def split(number: int) -> tuple[int, int]:
    return divmod(number, 10)


@dg.task
def join(numbers: list[int], last: int) -> str:
    return f"{numbers} {last}"


@dg.task
def fail() -> None:
    raise ValueError("the condition is false")


@dg.pipeline
def flow(number: int):
    tens, ones = split(number)
    with dg.when(tens > ones):
        fail()
    chosen = dg.cond(tens < ones, lambda: add(tens, ones), lambda: add(tens, 100))
    return join(add.map([1, 2], b=ones), chosen)


if __name__ == "__main__":
    print(flow.run(number=37).result)
