"""Adapters that make the training loop of another library a worker of a run.

There are packages for Hugging Face's Trainer, accelerate and Lightning, and modules for Fabric and Ray Train. Scripts
import them directly. `trainers` has what the three packages share.
"""
