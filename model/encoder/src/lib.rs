//! Bidirectional encoders: vision towers, embedding models and rerankers.
