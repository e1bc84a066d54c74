"""Data and tiny models for the framework scripts, which know nothing of `ps`. Their first argument is a folder."""

import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

FOLDER, PAUSES = Path(sys.argv[1]), "--pause" in sys.argv
WORDS = [f"w{number}" for number in range(14)]


def points():
    x = torch.randn(384, 32, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, (x[:, :4].sum(1) > 0).long())


def classifier():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 2))


def classifier_loss(model):
    x, y = points().tensors
    return nn.functional.cross_entropy(model(x), y)


def sequences():
    """Return token ids that count upward."""
    return [[2 + (start + step) % len(WORDS) for step in range(8)] for start in range(96)]


def language_model():
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    no_dropout = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    sizes = {"vocab_size": 16, "n_positions": 16, "n_embd": 32, "n_layer": 1, "n_head": 2, "initializer_range": 0.1}
    return GPT2LMHeadModel(GPT2Config(**sizes, **no_dropout, bos_token_id=1, eos_token_id=1))


def language_loss(model):
    ids = torch.tensor(sequences())
    return model(ids, labels=ids).loss


def trainer_options():
    return {
        "output_dir": str(FOLDER / "trainer"),
        "per_device_train_batch_size": 4,
        "gradient_accumulation_steps": 2,
        "max_steps": 24,
        "learning_rate": 0.01,
        "adam_epsilon": 1e-6,  # the key bias has no gradient, so the default would magnify its rounding errors
        "use_cpu": True,
        "bf16": False,
        "report_to": [],
        "save_strategy": "no",
        "disable_tqdm": True,
        "average_tokens_across_devices": False,
    }


def pause(*_, **__):
    """With --pause, wait until FOLDER/go exists, so that a test can cause a fault in mid-run."""
    rank = os.environ["RANK"]
    if PAUSES and not (FOLDER / "go").exists():
        (note := FOLDER / f"note{rank}").write_text(f"{os.getpid()} {os.environ.get('PS_CONTROLLER')}")
        note.rename(FOLDER / f"paused{rank}")
        while not (FOLDER / "go").exists():
            time.sleep(0.1)


def pausing_callback():
    from transformers import TrainerCallback

    return type("Pause", (TrainerCallback,), {"on_step_end": pause})()


def save(model, loss_of, initial_loss):
    with torch.no_grad():
        result = {"model": model.state_dict(), "progress": loss_of(model).item() / initial_loss.item()}
    torch.save(result, FOLDER / "result.pt")
