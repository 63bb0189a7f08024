export GLOO_SOCKET_IFNAME=lo TORCH_CPP_LOG_LEVEL=ERROR
torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 reduce.py
