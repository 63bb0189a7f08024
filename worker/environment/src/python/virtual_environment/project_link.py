"""Links the editable packages of an environment to the project of the running step.

An editable install names the directory from which it was made. Steps share their environment, but
each may have its own copy of the project. Running this file in the project therefore takes the
path files and import hooks that name it out of `site-packages`. Importing it, which a path file
does at startup, applies them with the step's project in its place.
"""

import marshal
import os
import site
import sys

_HERE = os.path.dirname(os.path.abspath(__file__))
_HOOKS_FILE = os.path.join(_HERE, "_dagmar_project.hooks")
_PLACEHOLDER = "\0"

_is_active = False


def activate(project):
    """Makes the packages in this directory importable. Only the first call has an effect."""
    global _is_active
    if _is_active:
        return
    _is_active = True
    with open(_HOOKS_FILE, "rb") as file:
        modules, lines = marshal.load(file)
    in_literal = project.replace("\\", "\\\\").replace("'", "\\'").replace('"', '\\"')
    for name, source in modules.items():
        module = sys.modules[name] = type(sys)(name)
        exec(source.replace(_PLACEHOLDER, in_literal), vars(module))
    for line in lines:
        if line.startswith(("import ", "import\t")):
            # Hooks for namespace packages look for `sitedir` in the frame of their caller.
            sitedir = _HERE  # noqa: F841
            exec(line.replace(_PLACEHOLDER, in_literal))
        elif line.strip() and not line.startswith("#"):
            sys.path.append(site.makepath(_HERE, line.rstrip().replace(_PLACEHOLDER, project))[0])


def _detach(project):
    import re

    names_project = re.compile(re.escape(project) + r"""(?=[/'"]|$)""", re.MULTILINE)

    def take(suffix, is_hook):
        taken = {}
        for name in sorted(os.listdir(_HERE)):
            path = os.path.join(_HERE, name)
            if name.endswith(suffix) and os.path.isfile(path):
                with open(path, encoding="utf-8", errors="surrogateescape") as file:
                    text = file.read()
                if is_hook(text):
                    taken[name[: -len(suffix)]] = names_project.sub(_PLACEHOLDER, text)
                    os.remove(path)
        return taken

    modules = take(".py", names_project.search)
    paths = take(".pth", lambda text: names_project.search(text) or any(m in text for m in modules))
    lines = [line for text in paths.values() for line in text.splitlines()]
    with open(_HOOKS_FILE, "wb") as file:
        marshal.dump((modules, lines), file)
    with open(os.path.join(_HERE, "_dagmar_project.pth"), "w", encoding="utf-8") as file:
        file.write("import _dagmar_project\n")


if __name__ == "__main__":
    _detach(os.getcwd())
elif "DAGMAR_EDITABLE_ROOT" in os.environ:
    activate(os.environ["DAGMAR_EDITABLE_ROOT"])
