# Reads and writes the Secrets of this pod's namespace. Values are in base64, and never appear in
# the arguments of a process.

secret_request() {
  secret=$1
  shift
  curl --silent --show-error --fail --max-time 30 --cacert /kubernetes/ca.crt --noproxy '*' \
    --header @/dev/fd/3 "$@" \
    "https://kubernetes.default.svc/api/v1/namespaces/$(cat /kubernetes/namespace)/secrets/$secret?pretty=true" 3<<END
Authorization: Bearer $(cat /kubernetes/token)
END
}

# read_secret SECRET KEY prints nothing if the Secret has no such key.
read_secret() {
  json=$(secret_request "$1") || return
  printf '%s\n' "$json" | sed -n "s/^ *\"$2\": \"\([^\"]*\)\",\{0,1\}\$/\1/p"
}

# patch_secret SECRET JSON
patch_secret() {
  printf %s "$2" | secret_request "$1" --request PATCH --data-binary @- --output /dev/null \
    --header 'Content-Type: application/merge-patch+json'
}

encode() { base64 --wrap=0; }
