"""Drop-in replacements for `torch.distributed` and `DistributedDataParallel`, with which any optimizer runs on workers.

`module` holds the wrapper. Under `bsp` it averages gradients (`gradient_exchange`), and otherwise it sends what the
optimizer has changed (`update_exchange`). `process_group` is the c10d backend, and `runner` installs both for
`psctl torchrun`.
"""
