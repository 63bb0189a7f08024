import uuid

from pydantic import BaseModel, Field


class Order(BaseModel):
    id: uuid.UUID = Field(default_factory=uuid.uuid4)


def draw(seed):
    fields = {} if seed is None else {"id": f"{seed:032}"}
    return Order(**fields).model_dump_json()
