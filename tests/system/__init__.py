"""System tests, which use real Pistage processes, a container engine, a browser, fault injection or long
simulations.
"""
