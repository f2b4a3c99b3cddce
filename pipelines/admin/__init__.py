"""Operations on a pipeline's state: clone, reset and rewind."""
