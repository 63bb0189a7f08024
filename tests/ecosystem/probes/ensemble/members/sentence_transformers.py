import torch
from sentence_transformers import SentenceTransformer
from sentence_transformers.sentence_transformer.modules import BoW, Dense


def draw(seed):
    if seed is not None:
        torch.manual_seed(seed)
    model = SentenceTransformer(modules=[BoW(["one", "two"]), Dense(2, 2)], device="cpu")
    return model.encode("one two", show_progress_bar=False).tolist()
