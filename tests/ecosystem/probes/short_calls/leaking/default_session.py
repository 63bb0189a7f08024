def call():
    import boto3

    is_new = boto3.DEFAULT_SESSION is None
    boto3.setup_default_session(region_name="eu-north-1")
    return is_new
