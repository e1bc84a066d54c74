"""`onebit` keeps the zeros of masked and sparse gradients, and the codecs that cannot do so say it."""

import numpy as np
import pytest

import ps
from ps.compression import compressor, onebit_rotated
from ps.compression.gradient_mask import MaskDetector
from ps.errors import FrameError

SHAPE = 96, 200
ADAM = "adam:lr=0.01"


def random_mask(share, shape=SHAPE):
    return np.random.default_rng(1).random(shape) >= share


MASKS = {
    "5%": random_mask(0.05),
    "50%": random_mask(0.5),
    "99.9%": random_mask(0.999),
    "columns": np.broadcast_to(np.arange(SHAPE[1]) % 4 < 2, SHAPE),
    "rows": np.broadcast_to(random_mask(0.5, (SHAPE[0], 1)), SHAPE),
    "triangle": np.tri(*SHAPE, dtype=bool),
    "vector": random_mask(0.1, 5000),
    "single column": random_mask(0.9, (5000, 1)),
    "few rows": random_mask(0.1, (4, 2000)),
}


def fit(client, mask, begin, steps, prunes=False, noise_share=0.0):
    """Fit random targets, masking the gradient from clock `begin`. Return the servers' values from then and the end."""
    target = np.random.default_rng(0).normal(size=mask.shape).astype(np.float32)
    w, at_begin = client.register({"w": np.full_like(target, 0.5)})["w"], None
    while client.clock < steps:
        if client.clock == begin:
            client.barrier()
            at_begin = client.pull()["w"].copy()
            if prunes:
                client.write({"w": np.where(mask, np.nan, 0)})
        random = np.random.default_rng((client.clock, client.rank))
        grad = (w - target) * (random.random(mask.shape) >= noise_share) * (mask | (client.clock < begin))
        w = client.push_pull({"w": grad})["w"]
    client.barrier()
    return at_begin, client.pull()["w"], target


def run(*args, workers=2, options=None, **kwargs):
    options = {"compression": "onebit", "optimizer": "sgd:lr=0.2"} | (options or {})
    with ps.LocalCluster(workers=workers, seed=1, **options) as cluster:
        return cluster.run(lambda client: fit(client, *args, **kwargs))[0]


@pytest.mark.parametrize(("begin", "optimizer"), [(0, ADAM), (5, "sgd:lr=0.2")])
@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
def test_pruned_weights_stay_zero_while_the_others_converge(mask, begin, optimizer):
    _, after, target = run(mask, begin, 60, prunes=True, options={"optimizer": optimizer})
    assert not after[~mask].any()
    _, uncompressed, _ = run(mask, begin, 60, options={"optimizer": optimizer, "compression": "none"})
    error, reference = (np.abs(w - target)[mask].mean() for w in (after, uncompressed))
    assert error < 1.2 * reference + 0.02


@pytest.mark.parametrize("name", ["5%", "50%"])
def test_weights_frozen_by_a_mask_stay_fixed(name):
    before, after, _ = run(MASKS[name], 5, 30)
    np.testing.assert_array_equal(after[~MASKS[name]], before[~MASKS[name]])


def test_small_pruning_mask_is_found_among_natural_zeros():
    mask = MASKS["5%"]
    _, after, _ = run(mask, 40, 60, prunes=True, noise_share=0.1)
    assert not after[~mask].any()


def test_resume_with_natural_zeros_is_bitwise(tmp_path):
    options = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "40clocks", "checkpoint_keep": 9}
    args = MASKS["5%"], 99, 50
    _, expected, _ = run(*args, noise_share=0.1, options=options)
    _, resumed, _ = run(*args, noise_share=0.1, options=options | {"resume": "1"})
    np.testing.assert_array_equal(resumed, expected)


@pytest.mark.parametrize("zeros", ["none", "rows", "columns", "moving"])
def test_other_gradients_soon_pay_for_no_bitmap(zeros):
    detector, random = MaskDetector(*SHAPE, keeps_columns=True), np.random.default_rng(0)
    shape, share = {"none": (1, 0), "rows": ((96, 1), 0.9), "columns": (200, 0.5), "moving": (SHAPE, 0.1)}[zeros]
    grads = (random.normal(size=SHAPE) * (random.random(shape) >= share) for _ in range(60))
    assert not any([detector.observe(grad.astype(np.float32).ravel()) for grad in grads][40:])


def test_masked_frames_conserve_the_gradient_and_are_validated():
    codec, random = compressor("onebit"), np.random.default_rng(0)
    memory, size = codec.memory(*SHAPE), SHAPE[0] * SHAPE[1]
    pushed, received = np.zeros(size), np.zeros(size, np.float32)
    frame = np.empty(codec.bytes_max(*SHAPE) + size // 8, np.uint8)
    for _ in range(20):
        grad = (random.normal(size=size) * (random.random(size) < 0.5)).astype(np.float32)
        assert onebit_rotated.encode_masked(codec, grad, memory, frame) == frame.size
        codec.check(frame, *SHAPE)
        codec.decode_add(frame, received, 1.0)
        pushed += grad
    np.testing.assert_allclose(received + memory.residual_N, pushed, atol=1e-4)
    with pytest.raises(FrameError, match="length"):
        codec.check(frame[: codec.bytes_max(*SHAPE)], *SHAPE)


@pytest.mark.parametrize("codec", ["sign", "powersgd", "onebit:rotate=false", "onebit", "int8", "topk"])
def test_mask_is_reported_exactly_if_its_zeros_move(codec, caplog):
    mask = MASKS["50%"]
    _, after, _ = run(mask, 5, 30, prunes=True, options={"compression": codec})
    assert caplog.text.count("sparse or masked") == after[~mask].any()
