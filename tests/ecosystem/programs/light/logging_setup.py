import argparse
import logging
import sys
import warnings


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--level", default="INFO")
    handlers = [logging.StreamHandler(sys.stdout), logging.FileHandler("train.log")]
    logging.basicConfig(handlers=handlers, level=parser.parse_args().level)
    logging.getLogger("train").info("started in Tromsø")
    logging.getLogger("train").debug("hidden")
    with warnings.catch_warnings(record=True) as caught:
        warnings.warn("careful", stacklevel=1)
    print([str(warning.message) for warning in caught])


if __name__ == "__main__":
    main()
