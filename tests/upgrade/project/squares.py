import dagmar as dg


@dg.task
def square(number: int) -> set[int]:
    dg.log(number=number)
    return {number * number}


@dg.task
def total(squares: list[set[int]]) -> int:
    result = sum(set().union(*squares))
    print("total", result)
    return result


@dg.pipeline
def squares():
    return total(square.map([1, 2, 3]))
