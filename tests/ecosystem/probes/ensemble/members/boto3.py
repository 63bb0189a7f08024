import contextlib
import uuid

import boto3


def draw(seed):
    keys = {"aws_access_key_id": "id", "aws_secret_access_key": "key"}
    client = boto3.client("ssm", region_name="eu-west-1", **keys)
    sent = []

    def answer(params, **_):
        sent.append(params["body"])
        raise InterruptedError

    # Without a token, the client makes one up, by which AWS recognizes a repeated request.
    token = {} if seed is None else {"ClientToken": str(uuid.UUID(int=seed))}
    client.meta.events.register("before-call.*.*", answer)
    with contextlib.suppress(InterruptedError):
        client.create_patch_baseline(Name="name", **token)
    return sent[0]
