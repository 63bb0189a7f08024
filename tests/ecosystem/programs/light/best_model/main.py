import json
from pathlib import Path


def main():
    model = {"name": "tree", "score": float(Path("score.txt").read_text())}
    best = Path("best.json")
    if not best.exists() or json.loads(best.read_text())["score"] < model["score"]:
        best.write_text(json.dumps(model))
    print(model, best.read_text())


if __name__ == "__main__":
    main()
