hf download sentence-transformers/all-MiniLM-L6-v2 \
  config.json model.safetensors tokenizer.json tokenizer_config.json
