import signal
import subprocess


def main():
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGPIPE, signal.SIGTERM):
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
            child.send_signal(number)
        print(number.name, child.returncode)
    try:
        signal.raise_signal(signal.SIGINT)
    except KeyboardInterrupt:
        print("interrupted")


if __name__ == "__main__":
    main()
