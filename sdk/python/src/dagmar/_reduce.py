"""The program that a worker starts for a reducer: `_reduce.py REDUCER NAMES NAME=KIND …`."""

import os
import sys


def reducer_of(text):
    """The function behind the text, and whether it takes the list of values instead of each."""
    import builtins
    import inspect

    from dagmar import _function

    if _function.is_lambda(text):
        function = eval(text, {})
    elif hasattr(builtins, text):
        return getattr(builtins, text), True
    else:
        function = _function.find(text)
        if _is_of_python(function):
            return function, True
    try:
        arguments = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return function, True
    kinds = [argument.kind for argument in arguments]
    # `lambda values: …` can only mean the list, for the number of items varies.
    return function, kinds == [inspect.Parameter.POSITIONAL_OR_KEYWORD]


def _is_of_python(function):
    """Whether a function belongs to the standard library, whose functions take one iterable."""
    import sysconfig

    module = sys.modules.get(getattr(function, "__module__", None) or "")
    file = getattr(module, "__file__", None)
    if file is None:
        return True
    inside = os.path.abspath(file).startswith(sysconfig.get_path("stdlib") + os.sep)
    return inside and "site-packages" not in file


def reduce(text, names):
    """The results of the reducer by name, and whether they are objects rather than values. Over no
    values it is not called."""
    from dagmar import _objects, _parameters

    function, takes_list = reducer_of(text)
    results = {}
    for name in names:
        given = _parameters.GIVEN.get(name) if _parameters.GIVEN.has(name) else []
        values, result = _objects.loaded(given), None
        if values:
            result = function(values) if takes_list else function(*values)
        is_plain = isinstance(result, (type(None), bool, int, float, str))
        results[name] = result, values is not given and not is_plain
    return results


if __name__ == "__main__":
    _here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if os.path.abspath(path or ".") != _here]
    sys.path.insert(0, os.path.dirname(_here))

    from dagmar._function import main_of_reducer

    main_of_reducer()
