"""Code that records the traffic of a node."""

# As sitecustomize.py, it copies all that a process gives to TLS into a file for each connection.
TAP = """
import os, ssl

def write(self, data, write=ssl.SSLObject.write):
    count = write(self, data)
    name = vars(self).setdefault("tap", os.urandom(8).hex())
    with open(os.path.join(os.path.dirname(__file__), name + ".tls"), "ab") as file:
        file.write(data[:count])
    return count

ssl.SSLObject.write = write
"""
