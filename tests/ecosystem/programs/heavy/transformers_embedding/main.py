import os

# `local_files_only` does not prevent every request.
os.environ["HF_HUB_OFFLINE"] = "1"

from transformers import AutoModel, AutoTokenizer, logging

MODEL = "sentence-transformers/all-MiniLM-L6-v2"


def main():
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    tokenizer = AutoTokenizer.from_pretrained(MODEL, local_files_only=True)
    model = AutoModel.from_pretrained(MODEL, local_files_only=True)
    batch = tokenizer(["a step", "the same program by hand"], padding=True, return_tensors="pt")
    print(model(**batch).last_hidden_state[:, 0, :3].tolist())


if __name__ == "__main__":
    main()
