import cv2
import numpy as np


def draw(seed):
    if seed is not None:
        np.random.seed(seed)
    # OpenCV's own generator has the same seed in every new process.
    noise = cv2.randu(np.zeros((512, 512)), 0, 1)
    return cv2.GaussianBlur(noise + np.random.random(noise.shape), (5, 5), 0).sum()
