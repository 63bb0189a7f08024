import sqlalchemy as sa
from sqlalchemy.orm import Session


def draw(seed):
    value = sa.func.random() if seed is None else sa.literal(seed)
    with Session(sa.create_engine("sqlite://")) as session:
        return session.scalar(sa.select(value))
