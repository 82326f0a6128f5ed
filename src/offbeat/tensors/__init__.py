"""A model's tensors as data to compare, send and save. Nothing here depends on a method, or opens a connection.

A method sees only the *trainable* parameters, as one vector. A model also has frozen parameters and buffers, called
*entries* here, which must be equal at all workers and belong into the run's result.

    tensor_bytes   the bytes of any tensor, whole or a part at a time
    digests        hashes by which two processes compare tensors without sending them
    parcel         a large message, which is computed and sent one chunk at a time
    description    what a worker tells the host about its model, and about the files that its library would save
    model_state    the run's frozen parameters and buffers, at the host
    values         weights that a script has set after its last step, for the run's result
"""
