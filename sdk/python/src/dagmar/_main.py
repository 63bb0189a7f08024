"""The program that a worker starts for a function: `_main.py FUNCTION NAMES RETURN=KIND …`.

`_reduce.py` is the same for the reducer of a map.
"""

import os
import sys

if __name__ == "__main__":
    # Python has put this file's own folder on the search path, where no module of a user lies.
    _here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if os.path.abspath(path or ".") != _here]
    sys.path.insert(0, os.path.dirname(_here))

    from dagmar._function import main

    main()
