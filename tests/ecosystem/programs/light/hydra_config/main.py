import hydra
from omegaconf import OmegaConf


@hydra.main(version_base=None, config_path="conf", config_name="config")
def main(config):
    print(OmegaConf.to_yaml(config, resolve=True))
    print(hydra.utils.instantiate(config.split))


if __name__ == "__main__":
    main()
