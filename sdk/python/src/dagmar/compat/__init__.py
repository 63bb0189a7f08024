"""The classes that programs written for Magnus and runnable use."""
