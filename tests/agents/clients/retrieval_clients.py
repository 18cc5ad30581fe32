"""Searches and reranks with LangChain's and Cohere's clients. Takes the base URL of a node that has both models."""

import sys

import cohere
import openai
from langchain_openai import OpenAIEmbeddings

URL = sys.argv[1]
QUERY = "How do I reset my password?"
PASSAGES = ["The shop opens at nine.", "Use the link on the login page to get a new password.", "Cats sleep a lot."]
CONNECTION = {"model": "coel", "base_url": f"{URL}/v1", "api_key": "unused"}

try:
    OpenAIEmbeddings(**CONNECTION).embed_query(QUERY)
    sys.exit("OpenAI's token ids were accepted")
except openai.BadRequestError as error:
    assert "check_embedding_ctx_length=False" in error.message, error

embeddings = OpenAIEmbeddings(**CONNECTION, check_embedding_ctx_length=False)
query = embeddings.embed_query(QUERY)
scores = [sum(a * b for a, b in zip(query, vector, strict=True)) for vector in embeddings.embed_documents(PASSAGES)]
assert max(scores) == scores[1], scores

for client in [cohere.Client, cohere.ClientV2]:
    ranking = client(api_key="unused", base_url=URL).rerank(model="coel", query=QUERY, documents=PASSAGES, top_n=2)
    best, second = ranking.results
    assert best.index == 1 and best.relevance_score > second.relevance_score, ranking
