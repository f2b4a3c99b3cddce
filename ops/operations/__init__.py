"""Operations that a program begins over HTTP, and that outlive its connection."""
