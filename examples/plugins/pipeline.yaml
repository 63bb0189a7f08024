# Uses five of the plugins in this directory (see `dagmar help plugins`). Run it from here:
#
#     PATH=$PWD:$PATH dagmar run pipeline.yaml -c services.yaml
steps:
  report:
    secrets: [API_TOKEN]
    command: |
      echo "niceness $(nice), token $API_TOKEN"
      echo "the token has ${#API_TOKEN} characters" > report.txt
    catalog: {put: [report.txt]}
