export UV_OFFLINE=1
uv init --quiet --bare --python "$(command -v python)" demo
cd demo
uv run --quiet python -c 'import os, sys; print(os.path.relpath(sys.prefix))'
cat uv.lock
