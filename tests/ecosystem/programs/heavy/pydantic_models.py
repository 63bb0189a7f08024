import pickle

from pydantic import BaseModel


class Tree(BaseModel):
    depth: int
    children: list["Tree"] = []


def main():
    tree = Tree.model_validate({"depth": "1", "children": [{"depth": 2}]})
    print(pickle.loads(pickle.dumps(tree)).model_dump_json())


if __name__ == "__main__":
    main()
