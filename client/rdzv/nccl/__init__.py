"""NCCL unique ids for programs that create their own communicators."""
