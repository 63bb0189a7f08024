import json
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset


def main():
    params = json.loads(Path("params.json").read_text())
    torch.manual_seed(0)
    inputs = torch.randn(32, 4)
    dataset = TensorDataset(inputs, inputs.sum(dim=1, keepdim=True))
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), **params)
    for batch, target in DataLoader(dataset, batch_size=8, shuffle=True, num_workers=2):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(batch), target).backward()
        optimizer.step()
    torch.save(model.state_dict(), "model.pt")
    print(torch.load("model.pt")["weight"].tolist(), torch.get_num_threads())


if __name__ == "__main__":
    main()
