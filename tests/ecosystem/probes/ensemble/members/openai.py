import openai


def draw(seed):
    # The client makes up the key by which a server recognizes a repeated request.
    client = openai.OpenAI(api_key="key")
    return client._idempotency_key() if seed is None else client.base_url
