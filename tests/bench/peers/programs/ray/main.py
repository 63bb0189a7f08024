"""The workloads on Ray Core, and `inference` on Ray Data."""

import ray

import harness
import work
from harness import case

if harness.CASE == "ml-map":
    import ml_work
if harness.CASE == "inference":
    import ray.data

add = ray.remote(work.add)
make_array = ray.remote(work.make_array)
sum_array = ray.remote(work.sum_array)
write_files = ray.remote(work.write_files)
read_file = ray.remote(work.read_file)
read_files = ray.remote(work.read_files)
timed_numbers = ray.remote(work.timed_numbers)
add_timed = ray.remote(work.add_timed)


@case("hello", "chain")
def chain(n):
    x = 0
    for _ in range(n):
        x = add.remote(x)
    return ray.get(x)


@case("fan")
def fan(n):
    return sum(ray.get([add.remote(x) for x in range(n)]))


@case("ml-map")
def ml_map(n):
    fit = ray.remote(ml_work.fit)
    return sum(ray.get([fit.remote(x) for x in range(n)]))


@case("model")
def model(n):
    actors = [ray.remote(work.Model).remote() for _ in range(2)]
    return harness.model_result(ray.get([actors[x % 2].apply.remote(x) for x in range(n)]))


@case("frame")
def frame(n):
    array = make_array.remote(n)
    return sum(ray.get([sum_array.remote(array) for _ in range(4)]))


@case("files", "files-many")
def files(n):
    return ray.get(read_files.remote(write_files.remote(n)))


@case("files-map")
def files_map(n):
    return sum(ray.get([read_file.remote(x) for x in ray.get(write_files.remote(n))]))


@case("awaits")
def awaits(n):
    x = 0
    while x < n:
        x = ray.get(add.remote(x))
    return x


@case("stream")
def stream(n):
    stage = add_timed.remote
    results = [stage(stage(stage(item))) for item in timed_numbers.remote(n)]
    return harness.stream_result(ray.get(results))


@case("inference")
def inference(n):
    batches = ray.data.range(n, override_num_blocks=n).map(lambda row: work.decode(row["id"]))
    rows = batches.map(work.GpuModel, num_gpus=1, compute=ray.data.ActorPoolStrategy(size=1))
    return harness.inference_result(rows.take_all())


if __name__ == "__main__":
    ray.init(num_cpus=2, num_gpus=1, include_dashboard=False, object_store_memory=1 << 30)
    ray.get([add.remote(0) for _ in range(2)])  # Waits for the workers to start.
    harness.main()
