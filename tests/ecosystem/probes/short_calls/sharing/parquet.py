import io

import pandas as pd


def call():
    file = io.BytesIO()
    pd.DataFrame({"city": ["Oslo", "Bergen"], "sales": [1, 2]}).to_parquet(file)
    return pd.read_parquet(file).to_dict()
