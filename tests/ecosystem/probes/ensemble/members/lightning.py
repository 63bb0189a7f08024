import logging
import warnings

import lightning as L
import torch


class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(3, 1)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def draw(seed):
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    if seed is not None:
        L.seed_everything(seed)
    model = Model()
    loader = torch.utils.data.DataLoader(torch.rand(4, 3), shuffle=True)
    L.Trainer(accelerator="cpu", max_epochs=1, barebones=True).fit(model, loader)
    return model.layer.weight.tolist()
