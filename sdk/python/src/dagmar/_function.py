"""A function of the user as a step: its import, its arguments, its call, and its results."""

import importlib
import json
import os
import sys
import typing

from dagmar import _ahead, _casts, _hints, _metrics, _objects, _parameters, _places, _records
from dagmar._parameters import ENVIRONMENT

_HERE = os.path.dirname(os.path.abspath(__file__))
_LIBRARY = os.path.dirname(_HERE)
_BESIDE = _places.VARIABLE.encode()

#: The files that call code of the user.
_CALLERS = (__file__, os.path.join(_HERE, "_reduce.py"), os.path.join(_HERE, "_compiled.py"))

#: Types of values that nothing has to be waited for.
_PLAIN = (type(None), bool, int, float, str, list, dict, tuple)

#: The flag in the code of a function that takes keywords of any name.
_TAKES_REST = 0x08

#: Stands for the default of an argument that has none.
_REQUIRED = object()

#: The modules of the user that are being imported.
IMPORTING = []

#: Imports the module of a step. A parent gives its forks a shorter way.
import_module = importlib.import_module

#: Whether code of the user may have run.
has_begun = False


class Defined(BaseException):
    """The end of a module that runs a pipeline when it is imported. A step needs what stands above,
    and must not run the pipeline again."""


class Refusal(Exception):
    """A reason why the step cannot run or cannot hand on its results, as its owner reads it."""


def main():
    """Runs the function that the command line names, and ends as Python does."""
    target, returns = _begin()

    def work():
        function = find(target)
        value = call(function, *arguments(function, target))
        _records.append(results(value, returns, target))

    _run(work)


def main_of_reducer():
    """Runs the reducer that the command line names over each list that it returns."""
    target, returns = _begin()

    def work():
        from dagmar import _reduce

        reduced = _reduce.reduce(target, [name for name, _ in returns])
        for name, (value, is_object) in reduced.items():
            kept = _kept(name, "object" if is_object else "json", value, target)
            lines = [_objects.put(kept)] if is_object else []
            _records.append([*lines, _record("return", name, kept, target)])

    _run(work)


def main_of_notebook():
    """Executes the notebook that the command line names, and hands on what it returns."""
    output, tag = sys.argv[3:5]
    del sys.argv[3:5]
    path, returns = _begin()

    def work():
        from dagmar import _notebook

        variables, printed = _notebook.execute(path, output, tag)
        lines = [_record("set", name, value, path) for name, value in printed.items()]
        missing = [name for name, _ in returns if name not in variables]
        if missing:
            raise Refusal(f"no cell of `{path}` has set `{missing[0]}`, which `returns` names")
        values = tuple(variables[name] for name, _ in returns)
        _records.append(lines + (results(values, returns, path) if returns else []))

    _run(work)


def _begin():
    """Reads the command line: the function, and name and kind of each value that it returns."""
    target, names, *returns = sys.argv[1:]
    sys.argv = [target]
    _use_project()
    if names:
        from dagmar import _ancestors

        _ancestors.answer_to(names.split(","))
    return target, [text.rpartition("=")[::2] for text in returns]


def _run(work):
    global has_begun
    has_begun = True
    ahead = ENVIRONMENT.pop(b"DAGMAR_AHEAD", None)
    os.unsetenv(b"DAGMAR_AHEAD")
    if ENVIRONMENT.get(b"MLFLOW_DAGMAR_AUTOLOG") == b"mlflow":
        import mlflow

        mlflow.autolog(log_models=False)
    try:
        try:
            work()
        finally:
            if ahead and not os.access(ahead, os.F_OK):
                _ahead.note(os.fsdecode(ahead))
            # Also after `sys.exit(0)`: the worker reads outputs only if the step succeeded.
            _metrics.track_variables()
            if texts := _parameters.changed():
                _records.append([_records.record("variable", *one) for one in texts.items()])
    except Refusal as refusal:
        sys.stdout.flush()
        print(f"dagmar: {refusal}", file=sys.stderr)
        sys.exit(1)
    except (SystemExit, KeyboardInterrupt):
        raise
    except BaseException as error:
        sys.stdout.flush()
        # The hook prints the traceback that the error carries.
        error.__traceback__ = _users_part(error.__traceback__)
        sys.excepthook(type(error), error, error.__traceback__)
        sys.exit(1)


def _use_project():
    """Makes modules beside the pipeline importable, before all others, as `python file.py` does."""
    # Python has made all paths absolute.
    others = [path for path in sys.path if path not in ("", _LIBRARY)]
    beside = ENVIRONMENT.get(_BESIDE)
    if beside:
        folders = [path and os.path.abspath(path) for path in os.fsdecode(beside).split(os.pathsep)]
        gap = [*folders, ""].index("")
        others = [*folders[:gap], *others, *filter(None, folders[gap:])]
    # Ours comes last, so that none of its names hides one of the user's.
    sys.path[:] = [os.getcwd(), *others, _LIBRARY]
    # A shell does the same for its commands.
    if ENVIRONMENT.get(b"PWD") != os.getcwdb():
        _parameters.give(b"PWD", os.getcwdb())


def _users_part(trace):
    """The traceback without the frames around the user's code, and without ours below it."""
    frames = []
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        frames = [] if file in _CALLERS else [*frames, (trace, file)]
        trace = trace.tb_next
    is_import = lambda file: file == importlib.__file__ or file.startswith("<frozen importlib")
    while frames and is_import(frames[0][1]):
        frames.pop(0)
    while frames and frames[-1][1].startswith(_HERE + os.sep):
        frames.pop()
    if frames:
        frames[-1][0].tb_next = None
    # A syntax error in the user's module has no frame of the user's; its text names the place.
    return frames[0][0] if frames else None


def find(target):
    """The function behind `module.function`, `module:Class.method` or `lambda x: …`."""
    if is_lambda(target):
        return eval(target, {})
    module, colon, path = target.partition(":")
    if not colon:
        module, _, path = target.rpartition(".")
    if not module or not path:
        raise Refusal(f"`{target}` names no function; write `module.function`")
    names = path.split(".")
    while True:
        try:
            found = load(module)
            break
        except ModuleNotFoundError as error:
            # Only the part that was asked for: a module may lack one that it imports itself.
            if error.name is None or not (module + ".").startswith(error.name + "."):
                raise
            parent, dot, last = module.rpartition(".")
            if colon or not dot or error.name != module:
                raise Refusal(_no_module(error.name, target)) from None
            # `module.Class.method`
            module, names = parent, [last, *names]
    for name in names:
        if not hasattr(found, name):
            raise Refusal(_no_name(found, name, target))
        found = getattr(found, name)
    found = _places.function_of(found)
    if not callable(found):
        raise Refusal(f"`{target}` is {_a(found)}, not a function")
    return found


def load(name):
    """Imports a module, up to where it runs a pipeline."""
    IMPORTING.append(name)
    try:
        return import_module(name)
    except Defined as end:
        return sys.modules.setdefault(name, end.args[0])
    finally:
        IMPORTING.pop()


def is_lambda(text):
    return text.startswith("lambda") and not (text[6:7].isalnum() or text[6:7] == "_")


def _no_module(name, target):
    place = os.getcwd()
    text = f"cannot find the module `{name}` of `{target}`, neither in {place} nor among the"
    text += f" packages of {sys.executable}"
    if os.path.exists(os.path.join(place, *name.split("."))):
        return f"{text}; is the folder meant? Then name a module in it"
    return f"{text}; its path begins in the folder of `dagmar run`, or in `working_dir`"


def _no_name(found, name, target):
    import difflib

    file = getattr(found, "__file__", None) or getattr(found, "__name__", found)
    near = difflib.get_close_matches(name, dir(found), 1)
    meant = f"; did you mean `{near[0]}`?" if near else ""
    return f"cannot run `{target}`: there is no `{name}` in {file}{meant}"


def _a(value):
    name = type(value).__name__
    return f"an {name}" if name[0] in "aeiouAEIOU" else f"a {name}"


def arguments(function, target):
    """The arguments for a function, from the parameters of the same names."""
    given = _parameters.GIVEN
    taken, takes_rest, hints = _taken(function)
    namespace = getattr(sys.modules.get("argparse"), "Namespace", _taken)
    in_order, by_name, rest, named, missing = [], {}, None, [], []
    if takes_rest:
        rest = by_name
    for name, is_in_order, default in taken:
        hint = hints.get(name, typing.Any)
        if hint is namespace:
            by_name[name] = namespace()
            rest = vars(by_name[name])
        elif given.has(name):
            takes_null = default is None and given.get(name) is None
            named.append((name, typing.Any if takes_null else hint, is_in_order))
        elif default is _REQUIRED:
            missing.append(name)
    if missing:
        raise Refusal(_missing(missing, target))
    for name, hint, is_in_order in named:
        value = _argument(name, hint, target)
        if is_in_order:
            in_order.append(value)
        else:
            by_name[name] = value
    if rest is not None:
        known = {name for name, _, _ in taken}
        others = {name: value for name, value in given.all().items() if name not in known}
        rest.update((name, _objects.loaded(value)) for name, value in others.items())
    return in_order, by_name


def _taken(function):
    """The names that a function takes, each with whether it has no keyword and with its default;
    whether the function takes all others, too; and its annotations."""
    is_plain = type(function) is type(_taken) and not hasattr(function, "__wrapped__")
    if is_plain and not hasattr(function, "__signature__"):
        # `inspect` tells the same, but runs so much code that a fork copies seventy pages for it.
        code = function.__code__
        in_order, first = code.co_posonlyargcount, code.co_argcount
        names = code.co_varnames[: first + code.co_kwonlyargcount]
        last = function.__defaults__ or ()
        defaults = dict(zip(names[first - len(last) :], last), **(function.__kwdefaults__ or {}))
        taken = [(one, at < in_order, defaults.get(one, _REQUIRED)) for at, one in enumerate(names)]
        return taken, bool(code.co_flags & _TAKES_REST), _hints.of_function(function)
    import inspect

    try:
        arguments = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        # Functions written in C may not tell their arguments.
        return [], False, {}
    kinds = {argument.kind for argument in arguments}
    several = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    single = [argument for argument in arguments if argument.kind not in several]
    is_known = lambda argument: argument.annotation is not argument.empty
    hints = {argument.name: argument.annotation for argument in single if is_known(argument)}
    default = lambda one: _REQUIRED if one.default is one.empty else one.default
    return (
        [(one.name, one.kind is one.POSITIONAL_ONLY, default(one)) for one in single],
        inspect.Parameter.VAR_KEYWORD in kinds,
        {**hints, **_hints.of_function(function)},
    )


def _argument(name, hint, target):
    value = _objects.loaded(_parameters.GIVEN.get(name))
    if value is not _parameters.GIVEN.get(name):
        # An object is what its step returned, whatever the annotation says.
        return value
    if hint is typing.Any:
        return value
    if _records.is_model(hint) and not isinstance(value, dict):
        # Magnus gives a plain value to the model's field of the same name.
        value = {name: value}
    try:
        return _casts.cast(value, hint, lambda: _parameters.GIVEN.written(name))
    except Exception as error:
        shown = json.dumps(_parameters.GIVEN.get(name), ensure_ascii=False)
        shown = shown if len(shown) <= 80 else shown[:79] + "…"
        wanted = _casts.name_of(hint)
        why = f"it {error}" if isinstance(error, _casts.Mismatch) else error
        text = f"`{target}` wants {wanted} as `{name}`, and the parameter is {shown}: {why}"
        raise Refusal(text) from None


def _missing(names, target):
    known = sorted(_parameters.GIVEN.all())
    here = f"there are {', '.join(known[:20])}" if known else "there are none"
    wanted = " and ".join(f"`{name}`" for name in names)
    many = "s" if len(names) > 1 else ""
    return (
        f"`{target}` needs the parameter{many} {wanted}; {here}. Declare it under `parameters`,"
        f" give it with `-p {names[0]}=…`, or let an earlier step return it"
    )


def call(function, in_order, by_name):
    """Calls the function, and waits for what it does if it is asynchronous."""
    value = function(*in_order, **by_name)
    if type(value) in _PLAIN:
        return value
    import inspect

    if inspect.isawaitable(value) or inspect.isasyncgen(value):
        import asyncio

        return asyncio.run(_wait(value))
    # The body of a generator only runs while somebody asks for its values.
    return list(value) if inspect.isgenerator(value) else value


async def _wait(value):
    if hasattr(value, "__anext__"):
        return Yielded([_told(item) async for item in value])
    return await value


class Yielded(list):
    """The values of an asynchronous generator."""

    def returned(self, names):
        """The values of the last event that has all of these names, else the list itself. An event
        of the type that ends the stream comes before all others."""
        events = [one for one in self if _is_event(one) and all(name in one for name in names)]
        wanted = os.environ.get(_places.END_TYPE)
        ends = [one for one in events if one["type"] == (wanted or "done")]
        if wanted and not ends:
            names = ", ".join(names)
            raise Refusal(f"no event of the type `{wanted}` has the returned values: {names}")
        found = ends or events
        return tuple(found[-1][name] for name in names) if found else list(self)


def _is_event(value):
    return isinstance(value, dict) and "type" in value


def _told(item):
    """Writes an event to the output of the step at once, where its caller reads it."""
    if _is_event(item):
        event = _records.jsonable("event", {name: _shown(one) for name, one in item.items()})
        print(_records.MARK + json.dumps(event), flush=True)
    return item


def _shown(value):
    """A value of an event for its caller, who gets only the type of what JSON cannot hold."""
    try:
        return _records.jsonable("event", value)
    except ValueError:
        return f"object of type {type(value).__name__}"


def results(value, returns, target):
    """Records of what the function returned: by the declared names, else the fields of a model."""
    if not returns:
        return [] if value is None else _undeclared(value, target)
    if isinstance(value, Yielded):
        value = value.returned([name for name, _ in returns])
    values = value if isinstance(value, tuple) else (value,)
    if len(values) != len(returns):
        names = ", ".join(name for name, _ in returns)
        many = f"{len(values)} values" if len(values) > 1 else "one value"
        raise Refusal(
            f"`{target}` returned {many}, and `returns` declares {len(returns)}: {names}. A tuple"
            " is several values; return a list to hand it on as one"
        )
    return [
        _record("return", name, _kept(name, kind, one, target), target)
        for (name, kind), one in zip(returns, values)
    ]


def _undeclared(value, target):
    """As in Magnus, a model or a dictionary needs no declaration. The last item of a map counts."""
    if _records.is_model(type(value)):
        fields = _records.model_fields(value)
        return [_record("set", name, one, target) for name, one in fields.items()]
    if not isinstance(value, dict) or not all(str(name).isidentifier() for name in value):
        return []
    try:
        known = {name: _records.jsonable(name, one) for name, one in value.items()}
    except ValueError:
        # Magnus 0.4 handed on dictionaries, and runnable ignores them, whatever they hold.
        return []
    return [_records.record("set", name, one) for name, one in known.items()]


def _kept(name, kind, value, target):
    """The value of a parameter; for an object the text that stands for it. Tracks a metric."""
    try:
        if kind == "object":
            value = _objects.save(name, value)
            _objects.drop_earlier(name)
        elif kind == "metric":
            value = _records.jsonable(name, value, is_metric=True)
            _metrics.track(0, {name: value})
        return value
    except ValueError as error:
        raise Refusal(f"`{target}` returned what cannot be handed on: {error}") from None


def _record(way, name, value, target):
    try:
        return _records.record(way, name, _records.jsonable(name, value))
    except ValueError as error:
        raise Refusal(f"`{target}` returned what cannot be a parameter: {error}") from None
