// Parsers run in a worker, where a hostile file cannot freeze the page. The page does the reading
// for them, so a worker never has the token.

export type Range = [start: number, end: number];
export type Read = (range: Range) => Promise<ArrayBuffer>;
export type Parser<Input, Output> = (input: Input, read: Read) => Output | Promise<Output>;

type Message<Output> = { output: Output } | { error: string } | { range: Range };

/** How long a parser may compute after its last read. */
const TIME_LIMIT_MS = 10_000;

/** In a worker: waits for the input, and answers with the output. */
export function serve<Input, Output>(parse: Parser<Input, Output>) {
  const post = (message: Message<Output>, transfer: Transferable[] = []) =>
    postMessage(message, { transfer });
  const read: Read = (range) =>
    new Promise((resolve) => {
      const { port1, port2 } = new MessageChannel();
      port1.onmessage = ({ data }) => resolve(data);
      post({ range }, [port2]);
    });
  addEventListener("message", async ({ data }: MessageEvent<Input>) => {
    try {
      post({ output: await parse(data, read) });
    } catch (error) {
      post({ error: error instanceof Error ? error.message : String(error) });
    }
  });
}

/** In the page: has a new worker parse the input, and then ends it. */
export function parseIn<Output>(worker: Worker, input: unknown, signal: AbortSignal, read?: Read) {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const outcome = new Promise<Output>((resolve, reject) => {
    let pendingReads = 0;
    const restartTimer = () => {
      clearTimeout(timer);
      if (pendingReads > 0) return;
      timer = setTimeout(() => reject(new Error("reading it takes too long")), TIME_LIMIT_MS);
    };
    worker.onmessage = async ({ data, ports: [port] }: MessageEvent<Message<Output>>) => {
      if ("output" in data) return resolve(data.output);
      if ("error" in data) return reject(new Error(data.error));
      pendingReads++;
      restartTimer();
      await read?.(data.range).then((bytes) => port?.postMessage(bytes, [bytes]), reject);
      pendingReads--;
      restartTimer();
    };
    worker.onerror = (event) => {
      event.preventDefault();
      reject(new Error("the previewer could not be loaded. Reload the page"));
    };
    signal.throwIfAborted();
    signal.addEventListener("abort", () => reject(signal.reason));
    worker.postMessage(input);
    restartTimer();
  });
  return outcome.finally(() => {
    clearTimeout(timer);
    worker.terminate();
  });
}
