import torch
from peft import LoraConfig, get_peft_model


def draw(seed):
    if seed is not None:
        torch.manual_seed(seed)
    base = torch.nn.Sequential(torch.nn.Linear(3, 3))
    model = get_peft_model(base, LoraConfig(r=1, target_modules=["0"]))
    return [weight.tolist() for weight in model.parameters() if weight.requires_grad]
