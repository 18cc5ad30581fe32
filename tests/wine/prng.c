// Rust's standard library imports ProcessPrng from bcryptprimitives.dll, which Wine 8 lacks.
#include <windows.h>
#include <ntsecapi.h>

__declspec(dllexport) BOOL ProcessPrng(BYTE *data, SIZE_T bytes) { return RtlGenRandom(data, (ULONG)bytes); }
