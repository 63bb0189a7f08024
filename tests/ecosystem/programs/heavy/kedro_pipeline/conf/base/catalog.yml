scaled: {type: MemoryDataset}
