import sys

import common
from transformers import Trainer, TrainingArguments

model = common.language_model()
if "--lora" in sys.argv:
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(model, LoraConfig(r=8, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"))
initial_loss = common.language_loss(model)
data = [{"input_ids": ids, "labels": ids} for ids in common.sequences()]
arguments = TrainingArguments(**common.trainer_options())
trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=data, callbacks=[common.pausing_callback()])
trainer.train()
trainer.evaluate()
if trainer.is_world_process_zero():
    common.save(model, common.language_loss, initial_loss)
