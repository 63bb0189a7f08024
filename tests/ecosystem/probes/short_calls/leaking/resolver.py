from omegaconf import OmegaConf


def call():
    OmegaConf.register_new_resolver("double", lambda number: 2 * number)
    return OmegaConf.create({"width": "${double:4}"}).width
