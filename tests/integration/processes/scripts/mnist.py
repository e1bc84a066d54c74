"""Train softmax regression on MNIST from .npy files; rank 0 saves the result. Usage: FOLDER IMAGES EPOCHS BATCH."""

import sys

import numpy as np

import ps
from tests.integration.processes.script_helpers import save_result
from tests.integration.test_mnist import SOFTMAX, gradients, initial_values

images, labels = np.load(f"{sys.argv[2]}/images.npy", mmap_mode="r"), np.load(f"{sys.argv[2]}/labels.npy")
epochs, batch = map(int, sys.argv[3:5])

with ps.connect() as client:
    client.register(initial_values(SOFTMAX, client.seed))
    for x, y in ps.data.shard((images, labels), client, batch=batch, epochs=epochs):
        standard = (x / np.float32(255) - np.float32(0.1307)) / np.float32(0.3081)
        client.push(gradients(client.pull(), standard, y), weight=len(y))
        client.tick()
    client.barrier()  # leaving early would raise the other workers' effective learning rate
    if client.rank == 0:
        save_result("values", **client.pull())
