"""What a step does about GPUs. `hooks` adapts its frameworks, and `driver` asks CUDA itself."""
