"""The five steps of `lightning`. Their work is small, so that the imports dominate."""

import lightning
import torch

EPOCHS = 20


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.line = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        x, y = batch
        return torch.nn.functional.mse_loss(self.line(x), y)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.4)


def make_features(n):
    return torch.arange(float(n)).reshape(n, 1)


def standardize(x):
    return (x - x.mean()) / x.std()


def train(x):
    """Learns `2x + 1`, and returns the weights."""
    model = Regression()
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=EPOCHS, barebones=True)
    trainer.fit(model, torch.utils.data.DataLoader([(x, 2 * x + 1)], batch_size=None))
    return model.state_dict()


def predict(weights, x):
    model = Regression()
    model.load_state_dict(weights)
    with torch.no_grad():
        return model.line(x)


def count_correct(predictions, x):
    return int(torch.isclose(predictions, 2 * x + 1, atol=0.01).sum())
