"""A model's tensors as data to compare, send and save. Nothing here depends on a method, or opens a connection.

A method sees only the *trainable* parameters, as one vector. A model also has frozen parameters and buffers, called
*entries* here, which must be equal at all workers and belong into the run's result.

    tensor_bytes   the bytes of any tensor, whole or a part at a time, and the digests by which processes compare them
    parcel         a large message, which is computed and sent one chunk at a time
    description    what a worker tells the host about its model, and about the files that its library would save
    model_state    the run's frozen parameters and buffers at the host, and weights that a script has set at the end
"""
