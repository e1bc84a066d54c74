"""The worker side of distributed L-BFGS: fetch a point, evaluate it and send the gradient."""
