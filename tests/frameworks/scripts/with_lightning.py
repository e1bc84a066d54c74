import os
import sys

import common
import lightning
import torch
from torch.utils.data import DataLoader


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.automatic_optimization = common.classifier(), "--manual" not in sys.argv

    def training_step(self, batch):
        loss = torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        if not self.automatic_optimization:
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
        return loss

    def on_train_epoch_end(self):
        common.pause()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


model = Classifier()
initial_loss = common.classifier_loss(model.net)
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    strategy="ddp",
    max_epochs=3,
    gradient_clip_val=0.5 if model.automatic_optimization else None,
    logger=False,
    default_root_dir=common.FOLDER,
    enable_progress_bar=False,
)
trainer.fit(model, DataLoader(common.points(), 16))
if trainer.is_global_zero:
    common.save(model.net, common.classifier_loss, initial_loss)
