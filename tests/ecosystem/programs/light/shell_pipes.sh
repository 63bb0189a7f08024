# `yes` must die of SIGPIPE, which Rust and Python ignore for themselves.
yes | head -n 1
echo "${PIPESTATUS[@]}"
seq 5 | xargs -P 2 -n 1 expr 2 '*' | sort -n | gzip | gunzip
paste <(echo left) <(echo right)
echo "through a path" >/dev/stdout
trap 'echo finished' EXIT
