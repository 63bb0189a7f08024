"""Stand-ins for a trained model and a feature store. Replace them with your own."""

from collections.abc import Sequence

import numpy as np
import onnx
from numpy.typing import NDArray

GRAPH = """
<ir_version: 8, opset_import: ["": 17]>
classifier (float[batch, 16] features) => (float[batch, 3] probabilities) {
    linear = MatMul(features, hidden_weights)
    hidden = Tanh(linear)
    logits = MatMul(hidden, output_weights)
    probabilities = Softmax(logits)
}
"""


def build_model() -> onnx.ModelProto:
    """Return a two-layer network with random weights."""
    rng = np.random.default_rng(0)
    model = onnx.parser.parse_model(GRAPH)
    for name, shape in {"hidden_weights": (16, 32), "output_weights": (32, 3)}.items():
        weights = rng.normal(scale=0.3, size=shape).astype(np.float32)
        model.graph.initializer.append(onnx.numpy_helper.from_array(weights, name))
    return model


def read_features(ids: Sequence[int], shape: Sequence[int]) -> NDArray[np.float32]:
    """Return one array of this shape for each ID. An ID always has the same features."""
    return np.array([np.random.default_rng(id_).normal(size=shape) for id_ in ids], np.float32)
