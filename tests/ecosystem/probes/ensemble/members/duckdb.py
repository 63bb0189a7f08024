import duckdb


def draw(seed):
    if seed is not None:
        duckdb.execute("SELECT setseed(?)", [seed]).fetchall()
    return duckdb.sql("SELECT random()").fetchall()
