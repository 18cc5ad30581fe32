//! Published model files are read completely, or refused.
