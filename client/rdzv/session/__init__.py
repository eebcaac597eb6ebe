"""The client side of the protocol as a state machine. It does no IO and reads no clock."""
