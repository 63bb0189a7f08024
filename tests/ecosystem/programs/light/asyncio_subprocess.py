import asyncio
from subprocess import PIPE


async def shout(word):
    process = await asyncio.create_subprocess_exec("tr", "a-z", "A-Z", stdin=PIPE, stdout=PIPE)
    output, _ = await process.communicate(word)
    return output, process.returncode


async def shout_all():
    return await asyncio.gather(shout(b"one"), shout(b"two"))


def main():
    print(asyncio.run(shout_all()))


if __name__ == "__main__":
    main()
