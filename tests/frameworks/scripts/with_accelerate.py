import common
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
model = common.classifier()
initial_loss = common.classifier_loss(model)
loader = DataLoader(common.points(), 8)
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.01), loader)
for _ in range(3):
    for x, y in loader:
        with accelerator.accumulate(model):
            accelerator.backward(torch.nn.functional.cross_entropy(model(x), y))
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()
    common.pause()
assert sum(len(accelerator.gather_for_metrics(y)) for _, y in loader) == 384
accelerator.wait_for_everyone()
if accelerator.is_main_process:
    common.save(accelerator.unwrap_model(model), common.classifier_loss, initial_loss)
accelerator.end_training()
