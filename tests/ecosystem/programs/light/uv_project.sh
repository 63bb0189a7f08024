export UV_OFFLINE=1
# Without this, uv searches for an interpreter outside any virtual environment.
UV_PYTHON=$(command -v python)
export UV_PYTHON
[ -d demo ] || uv init --quiet --bare demo
cd demo
uv run --quiet python -c 'import os, sys; print(os.path.relpath(sys.prefix))'
cat uv.lock
