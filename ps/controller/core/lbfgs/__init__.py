"""The controller side of distributed L-BFGS, which works on losses and dot products only."""
