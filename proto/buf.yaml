version: v2
lint:
  use:
    - STANDARD
  except:
    # An RPC may take or return a resource as it is, such as a BlobChunk, without a wrapper.
    - RPC_REQUEST_RESPONSE_UNIQUE
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
breaking:
  use:
    - FILE
