import duckdb


def call():
    duckdb.sql("create table if not exists sales (amount integer)")
    duckdb.sql("insert into sales values (1)")
    return duckdb.sql("select count(*) from sales").fetchall()
