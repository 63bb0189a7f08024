import hashlib
import io
import random

from PIL import Image


def draw(seed):
    if seed is not None:
        random.seed(seed)
    # This noise comes from the C library, which has the same seed in every new process.
    noise = Image.effect_noise((64, 64), 10)
    file = io.BytesIO()
    noise.resize((256, 256)).rotate(random.uniform(0, 360), Image.BILINEAR).save(file, "PNG")
    return hashlib.sha256(file.getvalue()).hexdigest()
