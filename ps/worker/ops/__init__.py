"""The operations behind client calls, such as register, push, pull and checkpoint."""
