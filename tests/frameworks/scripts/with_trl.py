import common
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer

vocabulary = ["<pad>", "<eos>", *common.WORDS]
words = Tokenizer(models.WordLevel({word: index for index, word in enumerate(vocabulary)}, "<pad>"))
words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>")
data = Dataset.from_dict({"text": [" ".join(vocabulary[i] for i in ids) + " " for ids in common.sequences()]})
model = common.language_model()
initial_loss = common.language_loss(model)
arguments = SFTConfig(**common.trainer_options(), max_length=16)
trainer = SFTTrainer(
    model, arguments, train_dataset=data, processing_class=tokenizer, callbacks=[common.pausing_callback()]
)
trainer.train()
if trainer.is_world_process_zero():
    common.save(model, common.language_loss, initial_loss)
